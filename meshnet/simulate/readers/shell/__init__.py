"""Work out which commands a shell script would run, and with which arguments. Nothing is ever run.

This subset of the shell is read:

- Words: Quotes, backslashes, comments, continued lines, and splitting at ``IFS``.
- Variables: Those that the script sets, also with ``export``, ``readonly``, ``local``, ``unset``, ``read``, ``set --``
  and ``shift``. ``${x:-y}``, ``${x:=y}``, ``${x:+y}``, ``${x#y}``, ``${x%y}``, ``${#x}``, and ``$((…))`` without ``?:``
  and ``**``.
- Control: ``;``, ``&&``, ``||``, ``!``, pipes, ``{ }``, ``( )``, ``if``, ``case``, ``for``, ``while``, ``until``,
  ``break``, ``continue``, functions, ``return``, ``exit``, and ``set`` with ``-e``, ``-u``, ``-f`` and ``-x``.
- Conditions: ``true``, ``false``, ``test`` and ``[`` on strings and numbers, ``$?``, the success of a firewall command,
  and checks for root or for a firewall program.
- Text: Here-documents, ``$(…)``, ``echo``, ``printf`` with ``%s`` and ``%d``, ``cat``, ``tee``, ``seq``, ``tr`` of one
  character, and files that the script has written.
- Wrappers: ``sudo``, ``env``, ``command``, ``exec``, ``timeout``, ``eval`` and ``sh -c``. Also ``ip netns exec``,
  ``nsenter``, ``ssh``, ``docker exec`` and ``kubectl exec``, if all commands go to one place.
- Only in bash: Indexed arrays, ``[[ ]]`` without ``=~``, ``(( ))``, ``{a,b}``, ``{1..3}``, ``${x/a/b}``, ``+=``,
  ``<<<``, ``&>``, ``<(…)``, ``function``, ``pipefail``, ``declare -i`` with plain numbers, and an ``alias`` that
  doesn't concern the firewall. After ``#!/bin/sh`` these are refused, because the result depends on the host's ``sh``.
  Text without ``#!`` counts as bash.
- ``zsh`` and ``ksh``: Only plain commands of known programs, ``if``, ``for``, ``&&``, ``||``, redirections, and
  ``$NAME``. No functions, pipes, substitutions or wildcards, and in zsh no unquoted variable with spaces.
"""
