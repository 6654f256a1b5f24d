"""Runs the previous release's own end-to-end tests against this checkout's ``lictor`` program.

Those tests import their release's packages, and start the program from the root of their checkout. So `checkout`
moves the packages to where only pytest's process finds them, and links the current ones in their place.
"""
