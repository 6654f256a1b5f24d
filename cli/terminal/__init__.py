"""What commands read and print: flags, input files, tables and progress."""
