"""Migrations of what earlier releases have stored. Only the code that reads and writes files imports this package.

Its tables name each class by a string, so it imports no other part of the library, and no class knows of it.
"""
