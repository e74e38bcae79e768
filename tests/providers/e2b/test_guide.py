"""The commands of the guide for users of E2B work."""

import os
import re
import subprocess
import sys
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs" / "integrations" / "e2b.md"


def test_three_variables_lead_a_program_of_e2b_to_the_cluster(gateway: str) -> None:
    script = re.findall(r"^```\n(.*?)^```$", GUIDE.read_text(), re.M | re.S)[0]
    script = script.replace("http://127.0.0.1:8080", gateway) + "prismctl token revoke from-e2b"
    kept = {name: value for name, value in os.environ.items() if not name.startswith("E2B_")}
    kept["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{kept['PATH']}"
    assert subprocess.check_output(("bash", "-ec", script), env=kept).startswith(b"Linux\n")
