"""The healthy clients that run beside the offenders of every overload check, and the verdict on their waits."""
