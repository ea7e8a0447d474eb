"""The reference pages and guides agree with the code, and the README files are consistent."""

from __future__ import annotations

import re
from dataclasses import fields

import pytest

from procguard.config import ConfigLoader, LighthouseConfig
from procguard.env import TrainerSettings, WorkerSettings
from tests.docs.pages import code_blocks, text_of
from tests.harness.process import REPOSITORY


def test_every_trainer_and_worker_environment_variable_is_documented():
    declared = {each.metadata["variable"].name for each in fields(TrainerSettings) + fields(WorkerSettings)}
    pages = text_of("docs/reference/environment-variables.md") + text_of("docs/reference/guard.md")
    documented = re.findall(r"`(\w+)`", pages)
    assert declared - set(documented) == set()


def test_default_timeouts_stated_in_the_sample_lighthouse_config_match_the_code():
    """The docs embed configs/lighthouse.yaml, the coordination server's sample configuration."""
    rows = re.findall(r"Default (\d+)\b[^\n]*\n(?:#.*\n)?(\w+_ms):", text_of("configs/lighthouse.yaml"))
    defaults = {name: value for name, value in LighthouseConfig() if name.endswith("_ms")}
    assert {name: int(value) for value, name in rows} == defaults


def test_the_yaml_example_in_the_process_supervisor_guide_loads_with_its_two_workers(tmp_path):
    path = tmp_path / "guard.yaml"
    path.write_text(code_blocks("docs/guides/guard.md", "yaml")[0])
    assert [worker.worker_id for worker in ConfigLoader(path).load().workers] == ["trainer-0", "trainer-1"]


@pytest.mark.parametrize(
    "page", ["README.md", "README.zh-CN.md", "examples/README.md", "examples/ddp_proactive/README.md"]
)
def test_relative_links_in_the_readmes_point_to_existing_files(page):
    targets = re.findall(r"\]\((?!http)([^)#]+)", text_of(page))
    assert targets
    assert [target for target in targets if not ((REPOSITORY / page).parent / target).exists()] == []


@pytest.mark.parametrize("language", ["python", "bash", "text"])
def test_english_and_chinese_readmes_have_the_same_code_blocks_apart_from_comments(language):
    english, chinese = (
        [re.sub(r" +# .*", "", block) for block in code_blocks(page, language)]
        for page in ("README.md", "README.zh-CN.md")
    )
    assert english == chinese != []


def test_english_and_chinese_readmes_have_the_same_sections_and_links():
    english, chinese = (
        re.findall(r"(?m)^#+ |\]\(docs/[^)]+", text_of(page)) for page in ("README.md", "README.zh-CN.md")
    )
    assert english == chinese


@pytest.mark.parametrize("page", ["README.zh-CN.md", "docs/index.md"])
def test_the_table_of_modes_has_the_tutorials_and_the_commands_of_the_readme(page):
    row = r"(?m)^\| \[.*getting-started/([\w-]+)\.md\).*`(procguard-run [^`]+)`"
    assert re.findall(row, text_of(page)) == re.findall(row, text_of("README.md")) != []


def test_the_index_of_the_examples_links_every_script_and_directory():
    entries = {path.name for path in (REPOSITORY / "examples").glob("[a-z]*")}
    linked = re.findall(r"\]\(([\w.]+)", text_of("examples/README.md"))
    assert entries - set(linked) == set()
