"""What SSH hosts are asked to install, for each way in which a project can declare it."""

import json
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from nodes.frameworks import load_script_config
from nodes.frameworks.project.snapshot import take_snapshot
from paramserver.config import SshConfig
from paramserver.errors import UserError
from paramserver.launch import Packages
from paramserver.remote import find_packages

PROJECT = '[project]\nname = "own"\nversion = "1.2"\n'


@pytest.fixture(autouse=True)
def in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "site")
    Path("train.py").touch()


def find(files: Mapping[str, str], *given: str) -> Packages:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    packages = find_packages(SshConfig(packages=list(given)), Path("train.py"), [])
    adapter = TypeAdapter(Packages)
    assert adapter.validate_json(adapter.dump_json(packages)) == packages
    return packages


def added(packages: Packages) -> set[str]:
    """Return the requirements that are not paramserver's, without the spaces that releases vary."""
    own = find_packages(SshConfig(), None, []).requirements
    return {text.replace(" ", "") for text in packages.requirements if text not in own}


def test_first_source_with_dependencies_counts(capsys: pytest.CaptureFixture[str]) -> None:
    Path("../requirements.txt").write_text("strangers")
    for source, files, expected in [
        ("the script's imports", {"train.py": "import pytest", "pyproject.toml": ""}, "pytest"),
        ("requirements.txt", {"requirements.txt": "tensorboard"}, "tensorboard"),
        ("pyproject.toml", {"pyproject.toml": PROJECT + 'dependencies = ["b"]'}, "b"),
        ("train.py", {"train.py": '# /// script\n# dependencies = ["c"]\n# ///\n'}, "c"),
    ]:
        assert added(find(files)) == {expected}
        assert f"come from {source}" in capsys.readouterr().err


def test_requirements_file() -> None:
    files = {
        "requirements.txt": """
            -r more/base.txt  # a comment
            --extra-index-url https://example.org/simple
            paramserver[torch]==0.0.1
            -e git+https://example.org/a.git@v1#egg=a
            https://example.org/b.zip
            pytest<2
            replaced==1
            c==1 ; os_name == "nt" \\
                --hash=sha256:00
        """,
        "more/base.txt": "-c limits.txt\nhypothesis",
        "more/limits.txt": "numpy>=1000",
    }
    packages = find(files, "replaced==2")
    assert added(packages) == {
        *("torch", "hypothesis", "pytest<2", "replaced==2", 'c==1;os_name=="nt"'),
        "a@git+https://example.org/a.git@v1#egg=a",
    }
    index = "--extra-index-url https://example.org/simple"
    assert packages.options == (index, "https://example.org/b.zip")
    assert packages.constraints == ("numpy>=1000",)
    hashed = 'c==1; os_name == "nt" --hash=sha256:00'
    assert packages.restricted == (("--require-hashes", index, hashed),)
    assert packages.versions["hypothesis"] == version("hypothesis")
    assert not packages.versions.keys() & {"pytest", "numpy", "paramserver"}


UV = f"""{PROJECT}requires-python = ">=3.12,==3.*"
dependencies = ["a", "flame>=0.2.1,==0.2.*"]
[dependency-groups]
dev = ["pytest", "hypothesis"]
[tool.uv]
sources.a = {{ git = "https://example.org/a", branch = "main" }}
sources.flame = {{ index = "cpu" }}
index = [{{ name = "cpu", url = "https://example.org/cpu", explicit = true }}]
"""
POETRY = """[tool.poetry]
source = [{ name = "cpu", url = "https://example.org/cpu", priority = "explicit" }]
group.dev.dependencies = { pytest = "*", hypothesis = "*" }
[tool.poetry.dependencies]
python = "^3.12"
a = { git = "https://example.org/a", branch = "main" }
flame = { version = "^0.2.1", source = "cpu" }
"""
LOCKS = {
    "uv.lock": """package = [
        { name = "a", source = { git = "https://example.org/a?branch=main#abc" } },
        { name = "numpy", version = "2.0.1+x", resolution-markers = ["os_name != 'nt'"] },
        { name = "numpy", version = "2.0.2", resolution-markers = ["os_name == 'nt'"] }]""",
    "pylock.toml": """packages = [
        { name = "a", vcs = { type = "git", url = "https://example.org/a", commit-id = "abc" } },
        { name = "numpy", version = "2.0.2", marker = "os_name == 'nt'" },
        { name = "numpy", version = "2.0.1", marker = "os_name != 'nt'" }]""",
    "poetry.lock": """[[package]]
        name = "a"
        source = { type = "git", url = "https://example.org/a", resolved_reference = "abc" }
        [[package]]
        name = "NumPy"
        version = '2.0.1'""",
}


@pytest.mark.parametrize("lock", LOCKS)
def test_pyproject_with_sources_and_a_lock_file(lock: str) -> None:
    pyproject = POETRY if lock == "poetry.lock" else UV
    packages = find({"train.py": "import pytest", "pyproject.toml": pyproject, lock: LOCKS[lock]})
    flame = "flame==0.2.*,>=0.2.1"
    assert added(packages) == {"a@git+https://example.org/a@abc", flame, "pytest"}
    assert packages.restricted == (("--index-url https://example.org/cpu", flame),)
    assert packages.options == ()
    assert packages.python == "==3.*,>=3.12"
    assert packages.versions["numpy"] == "2.0.1"
    assert packages.versions["rich"] == version("rich")
    pins = {'numpy==2.0.1; os_name != "nt"', 'numpy==2.0.2; os_name == "nt"'}
    assert set(packages.constraints) == ({"numpy==2.0.1"} if lock == "poetry.lock" else pins)


@pytest.mark.parametrize(
    "markers", [("'old' in extras", "'old' not in extras"), ("os_name != 'nt'", "os_name != 'nt'")]
)
def test_locked_versions_that_a_host_cannot_choose_between(markers: tuple[str, str]) -> None:
    lock = """packages = [
        { name = "numpy", version = "2.0.1", marker = "%s" },
        { name = "numpy", version = "2.0.2", marker = "%s" },
        { name = "rich", version = "1" }]"""
    # paramserver needs a newer rich.
    assert find({"pylock.toml": lock % markers}).constraints == ("numpy==2.0.2",)


@pytest.mark.parametrize("way", ["requirements", "sources", "workspace", "editable"])
def test_local_library_is_sent_without_secrets_and_an_edit_keeps_the_environment(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library = tmp_path / "lib"
    files = {
        "train.py": "import shared",
        "pyproject.toml": f"[build-system]\n{PROJECT}",
        "../lib/pyproject.toml": '[project]\nname = "lib"\nversion = "3"\ndependencies = ["inner"]',
        "../lib/src/shared/__init__.py": "",
        "../lib/.env": "TOKEN=1",
    }
    source = 'dependencies = ["lib"]\n[tool.uv.sources]\n'
    if way == "requirements":
        files["requirements.txt"] = "lib\n-e ../lib\n-e ."
    elif way == "sources":
        files["pyproject.toml"] += source + 'lib.path = "../lib"'
    elif way == "workspace":
        files["pyproject.toml"] += source + "lib.workspace = true"
        files["../pyproject.toml"] = 'tool.uv.workspace.members = ["*"]'
    else:
        origin = {"url": library.as_uri(), "dir_info": {"editable": True}}
        files["../site/lib-3.dist-info/direct_url.json"] = json.dumps(origin)
        files["../site/lib-3.dist-info/METADATA"] = "Name: lib\nVersion: 3\n"
        monkeypatch.syspath_prepend(library / "src")
    packages = find(files)
    assert added(packages) == {"inner"}
    assert packages.metadata.keys() >= {"own-1.2.dist-info/METADATA", "lib-3.dist-info/METADATA"}
    assert find({"../lib/src/shared/__init__.py": "EDITED = True"}) == packages
    config = load_script_config([], {"launch.on": "ssh"}, None)
    manifest = take_snapshot(config, ["train.py"], Path("out")).manifest
    assert f"{library}/src/shared/__init__.py" in manifest.files
    assert f"{library}/src" in manifest.search_path
    assert f"{library}/.env" not in manifest.files


@pytest.mark.parametrize(
    ("file", "text", "named"),
    [
        ("requirements.txt", "-r requirements.txt", "includes itself"),
        ("requirements.txt", "-r absent.txt", "absent.txt"),
        ("requirements.txt", "../absent", "absent"),
        ("requirements.txt", "a = 1", "requirements.txt"),
        ("pyproject.toml", "project = 1", "pyproject.toml"),
    ],
)
def test_broken_declaration_is_named(file: str, text: str, named: str) -> None:
    with pytest.raises(UserError, match=named):
        find({file: text})
