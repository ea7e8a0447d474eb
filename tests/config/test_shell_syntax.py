"""Detecting shell syntax, such as pipes and redirects, in worker commands, which run without a shell."""

from __future__ import annotations

import pytest

from procguard.config.shell_syntax import shell_syntax_problem


@pytest.mark.parametrize(
    ("command", "expected_text"),
    [
        ("echo hi | cat", "'|'"),
        ("python3 train.py > out.log 2>&1", "'>'"),
        ("python3 train.py 2>&1", "'2>&1'"),
        ("python3 train.py >>out.log", "'>>out.log'"),
        ("python3 train.py &", "'&'"),
        ("cd /data && python3 train.py", "working_dir"),
        ("source venv/bin/activate; python3 train.py", "'venv/bin/activate;'"),
        ("RANK=0 python3 train.py", "'RANK=0'"),
        ("python3 train.py --name $(hostname)", "'$('"),
        ('python3 train.py --name "`hostname`"', "'`'"),
        ("sleep $SECS", "'$SECS'"),
        ("sleep ${SECS}", "'${SECS}'"),
        ("python3 train.py --data=$HOME/data", "'--data=$HOME/data'"),
        ("cat *.txt", "'*.txt'"),
        ("python3 train.py data/shard-*.tar", "'data/shard-*.tar'"),
        ("ls /data/*", "'/data/*'"),
        (r"python3 train.py -n 4 \ --lr 3", "backslash"),
        ("make data\npython3 train.py", "'python3'"),
    ],
)
def test_shell_syntax_in_a_command_yields_a_message_that_identifies_it(
    command: str, expected_text: str
) -> None:
    assert expected_text in shell_syntax_problem(command)


@pytest.mark.parametrize(
    "command",
    [
        "python3 train.py --lr=1e-3",
        "sh -c 'echo hi | cat > out.log; cd /tmp && RANK=0 ls $(pwd)'",
        "curl http://127.0.0.1/?a=1&b=2",
        r"find . -name x -exec rm {} \;",
        "grep '|' file",
        'python3 -c "print(1 > 2)"',
        "env RANK=0 python3 train.py",
        'bash -c "exec python train.py --run $(date +%s)"',
        "awk '{print $1}' file",
        "awk '{print $NF}' '*.txt'",
        'python3 train.py "$HOME" "*.txt"',
        r"echo \$HOME \*.txt",
        "java com.example.Outer$Inner",
        "grep end$ file",
        "procguard-run train.py --out ${local_rank}",
        "find . -name *.txt",
        "python3 train.py --data=*.tar s3://bucket/*.tar",
        "expr 2 * 3",
        "python3 train.py\n  shard-0\n--lr 3\n",
        "python3 train.py\ndata.yaml\n",
        "python3 -c 'import train\ntrain.run()'",
        r"cat my\ file",
    ],
)
def test_plain_commands_and_quoted_or_harmless_special_characters_are_not_flagged(command: str) -> None:
    assert shell_syntax_problem(command) == ""
