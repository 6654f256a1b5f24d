"""What operators see: diagnoses, live traffic and the audit log."""
