"""Save each step, undo a mistake, and go on in two copies.

Prints:
    42
    42
"""

from prism_client import Sandbox

with Sandbox.create(history="7d") as sandbox:  # save each step
    good = sandbox.exec("echo 'print(6 * 7)' > main.py")
    sandbox.exec("rm main.py")  # a mistake
    sandbox.restore(good.step)  # go back
    for branch in sandbox.fork(2):
        print(branch.exec("python3 main.py").stdout.strip())  # 42
        branch.delete()
