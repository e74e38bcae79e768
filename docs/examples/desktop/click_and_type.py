"""Open a page on a desktop, click and type in it, and take a screenshot.

Prints:
    Hello, Ada - Chromium
"""

from pathlib import Path

from e2b_desktop import Sandbox

PAGE = """<title>Guest book</title><body style="font: 32px sans-serif; margin: 40px">
<input placeholder="Your name" style="font: inherit; padding: 20px"
       onchange="document.title = greeting.innerText = 'Hello, ' + value"><h1 id="greeting"></h1>"""

with Sandbox.create(resolution=(800, 480)) as desktop:

    def wait_for_window(title: str) -> str:
        loop = f"until xdotool getactivewindow getwindowname | grep '{title}'; do sleep 0.5; done"
        return desktop.commands.run(loop, timeout=180).stdout.strip()

    desktop.files.write("page.html", PAGE)
    desktop.open("page.html")
    wait_for_window("Guest book")
    desktop.left_click(200, 170)
    desktop.write("Ada")
    desktop.press("enter")
    print(wait_for_window("Hello"))
    Path("screen.png").write_bytes(desktop.screenshot())
