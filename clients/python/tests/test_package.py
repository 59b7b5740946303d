"""Builds the package as a release for PyPI would."""

import re
import subprocess
import sys
import zipfile
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
ROOT = PACKAGE.parents[1]


def test_wheel_from_the_sdist_has_the_code_and_the_license(tmp_path):
    # `build` creates the sdist, unpacks it elsewhere, and builds the wheel there.
    subprocess.run([sys.executable, "-m", "build", "--no-isolation", "--outdir", tmp_path, PACKAGE], check=True)
    (path,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(path) as wheel:
        names = wheel.namelist()
        (license_name,) = [name for name in names if name.endswith("/LICENSE")]
        assert wheel.read(license_name) == (ROOT / "LICENSE").read_bytes()
    modules = {f"slotkeeper/{module.name}" for module in PACKAGE.glob("src/slotkeeper/*.py")}
    assert modules | {"slotkeeper/py.typed"} <= set(names)
    # `-S` hides the installed package.
    subprocess.run([sys.executable, "-S", "-c", "import slotkeeper"], env={"PYTHONPATH": path}, check=True)


def test_readme_names_existing_pages_also_where_relative_links_do_not_work():
    readme = (PACKAGE / "README.md").read_text()
    for text, target in re.findall(r"\[([^]]*)\]\((?!https://|#)([^)]*)\)", readme):
        assert target == f"../../{text}"
    pages = re.findall(r"docs/[\w/-]+\.md", readme)
    assert pages
    assert [page for page in pages if not (ROOT / page).is_file()] == []
