# The image of workers and observers in Kubernetes: Tidelog's image with the application.
# docker build -t shop:local deploy/example
FROM tidelog:local
COPY --chown=10001 *.py /app/
