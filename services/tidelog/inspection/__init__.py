"""What the log shows about an installation. It only reads, and every wait is bounded."""
