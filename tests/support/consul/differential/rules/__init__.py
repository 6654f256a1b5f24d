"""The rules of the tables' rows, by subject. They share only the ACL evaluator with Lictor."""
