import pytest

from fleet import Fleet


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet
    # pytest shows this output if the test fails.
    for log in tmp_path.glob("*.log"):
        print(f"{log.name}:\n{log.read_text()[-2000:]}")
