"""`tidelog demo`: an application, and a script that runs it on real files and checks the results."""
