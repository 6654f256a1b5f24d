"""A trial of ``lictor why`` on generated meshes of real services, which are slowed one cause at a time."""
