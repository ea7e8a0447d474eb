"""One interface to the files of a checkpoint directory, on a file system or in object storage.

``interface`` defines it, ``local`` and ``bucket`` implement it, and ``locations`` selects an implementation.
``failures`` distinguishes temporary errors from those that the user must fix.
"""
