"""Detecting out-of-memory (OOM) kills from the kernel's ``oom_kill`` counter, tested with fake files."""

from __future__ import annotations

from pathlib import Path

from procguard.process.oom import OomWatch, counter_files


def test_each_increase_of_the_oom_kill_counter_is_reported_once(tmp_path: Path) -> None:
    events = tmp_path / "memory.events"
    events.write_text("low 0\noom 3\noom_kill 3\n")
    watch = OomWatch([tmp_path / "missing", tmp_path, events])
    assert not watch.has_risen()
    events.write_text("low 0\noom 4\noom_kill 4\n")
    assert watch.has_risen()
    assert not watch.has_risen()
    events.write_text("")
    assert not watch.has_risen()
    watch.close()
    watch.close()


def test_malformed_or_unreadable_counter_files_report_no_oom_kill(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("oom_kill many\n")
    watch = OomWatch([tmp_path / "other", tmp_path])
    assert not watch.has_risen()
    watch.close()


def test_counter_files_are_those_of_the_v1_and_v2_memory_cgroups_followed_by_proc_vmstat(
    tmp_path: Path,
) -> None:
    cgroups = tmp_path / "cgroup"
    cgroups.write_text("9:name=systemd:/\n4:cpu,memory:/job\n0::/unified\n")
    assert [str(file) for file in counter_files(cgroups)] == [
        "/sys/fs/cgroup/memory/job/memory.oom_control",
        "/sys/fs/cgroup/unified/memory.events",
        "/proc/vmstat",
    ]
    assert [str(file) for file in counter_files(tmp_path / "missing")] == ["/proc/vmstat"]


def test_the_counter_file_can_have_descriptor_0_as_when_stdin_is_closed(monkeypatch) -> None:
    counts = iter([3, 4])
    monkeypatch.setattr("procguard.process.oom._open_counter_file", lambda file: 0)
    monkeypatch.setattr("procguard.process.oom._read_counter", lambda descriptor: next(counts))
    assert OomWatch([Path("memory.events")]).has_risen()
