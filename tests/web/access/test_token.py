"""How the web server gets its API token: from the configuration, the environment or a token file.

If no token is provided, the server generates one and saves it in the token file.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from procguard.errors import ConfigError
from procguard.web.access.token import FILE_NAME, find_token

CHOSEN, OTHER = "chosen-by-a-person", "chosen-by-another"


def test_a_configured_token_overrides_the_environment_variable(tmp_path: Path) -> None:
    variable = {"PROCGUARD_TOKEN": OTHER}
    assert find_token(CHOSEN, variable, tmp_path) == (CHOSEN, True)
    assert find_token(None, variable, tmp_path) == (OTHER, True)
    assert list(tmp_path.iterdir()) == []


def test_a_generated_token_is_saved_in_a_private_file_and_reused_on_the_next_start(tmp_path: Path) -> None:
    made = find_token(None, {}, tmp_path / "new")
    assert len(made.text) > 40
    assert not made.is_user_provided
    assert find_token(None, {}, tmp_path / "new") == made
    assert (tmp_path / "new" / FILE_NAME).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", ["", "short", "a token with spaces, which is none", "\xff" * 40])
def test_a_token_file_with_invalid_content_is_overwritten_with_a_new_token(
    tmp_path: Path, content: str
) -> None:
    file = tmp_path / FILE_NAME
    file.write_text(content, encoding="latin-1")
    file.chmod(0o600)
    assert find_token(None, {}, tmp_path).text == file.read_text().strip() != content


def test_a_new_token_is_generated_if_other_users_can_read_the_token_file(tmp_path: Path) -> None:
    first = find_token(None, {}, tmp_path)
    (tmp_path / FILE_NAME).chmod(0o644)
    assert find_token(None, {}, tmp_path) != first


def test_an_invalid_token_in_the_environment_is_rejected_without_showing_its_value() -> None:
    with pytest.raises(ConfigError, match="PROCGUARD_TOKEN: its value must be 16 to 200 letters") as caught:
        find_token(None, {"PROCGUARD_TOKEN": "s3cret"}, None)
    assert "s3cret" not in str(caught.value)
