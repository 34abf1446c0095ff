"""Writes and lists the folders of `raftkv.torch.Checkpoints`."""

import errno

import pytest

import raftkv.torch

both_places = pytest.mark.parametrize("in_place", [False, True])


def opened(folder, **options):
    return raftkv.torch.Checkpoints(folder, **options)


def write(folder):
    folder.mkdir(parents=True, exist_ok=True)  # as the frameworks do
    (folder / "state").write_text("new")


def fail(folder):
    write(folder)
    raise OSError(errno.EIO, "broken")


def old(folder, name, mark="complete"):
    (folder / name).mkdir()
    (folder / name / "state").write_text("old")
    (folder / name / mark).touch()


def names(folder):
    return sorted(each.name for each in folder.iterdir())


def steps(folder):
    return sorted(int(each.parent.name.partition("-")[2]) for each in folder.glob("checkpoint-[0-9]*/complete"))
