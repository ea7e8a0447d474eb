"""Keeps a bug in ProcGuard from ending the job, and reports it as ProcGuard's own.

- ``parts`` names each part that only observes or saves. All other code restores or trains.
- ``boundary`` contains a part's errors, and ``observers`` passes events to a list of such parts.
- ``causes`` tells ProcGuard's errors from those of the script, a device or a peer.
- ``error_log`` writes an error's file and its console line, and passes that line to the launcher.
- ``hidden_threads`` starts an observer's thread so that it can neither delay nor crash the script's exit.

The hook loads all but ``observers`` as its own modules, so those use only the standard library and relative
imports.
"""
