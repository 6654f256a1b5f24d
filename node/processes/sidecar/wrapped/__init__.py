"""Running a command on behalf of the user, so that it gets its signals as if it ran alone."""
