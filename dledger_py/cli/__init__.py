"""The `dledger` command.

`commands` imports a command's modules only when the command is used, so they import the client and
the admin library at the top. Two kinds of import remain inside functions:

- The code of the servers, their storage and local clusters needs Unix. Every command module must be
  importable on Windows too, because a mistyped command name loads all of them for its suggestions.
- The modules that `--help`, the servers, `dev` and `worker` load import nothing slow at the top.
"""
