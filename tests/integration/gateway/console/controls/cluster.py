"""The tours of the frame, and of the pages that list what a cluster has."""

import shutil
import tempfile
from pathlib import Path

from playwright.sync_api import Locator

from tests.integration.gateway.console.controls.tour import Effect, Tour, both, no, tour_of
from tests.rigs.image_builder import busybox_image


@tour_of("Frame")
def _frame(tour: Tour) -> None:
    page = tour.page

    def is_signed_in(name: str | None) -> Effect:
        return lambda: page.request.get("/session").json().get("caller", {}).get("name") == name

    def click_and_reload(button: Locator) -> None:
        with page.expect_event("load"):
            button.click()

    tour.call("POST", "secrets", {"name": "OWN", "value": "value"})
    tour.open("secrets", refused="/v1/secrets")
    page.get_by_text("OWN", exact=True).wait_for()
    tour.choose("Project", "default", tour.shows("There are no secrets yet"))
    tour.use("Copy", tour.has_copied("prismctl create web --secret API_KEY"))

    tour.open(f"{tour.create('web')}/files")
    tour.run("sandboxes/web", "ln -s nothing broken")
    page.get_by_role("button", name="broken").click()
    tour.use("Close the message", no(tour.shows("no such file", ".notices")))

    guest = tour.call("POST", "tokens", {"name": "guest", "role": "ROLE_VIEWER"})["secret"]
    page.goto(f"/#token={guest}")
    tour.use("Stay signed in as me", both(tour.shows("Sign out"), is_signed_in("me")))
    page.goto(f"/#token={guest}")
    tour.use("Sign in as guest", both(tour.shows("Sign out"), is_signed_in("guest")))
    tour.use("Sign out", both(tour.shows("Or a token"), is_signed_in(None)), act=click_and_reload)
    page.goto(f"/#token={guest}")
    tour.use("Do not use the link", both(tour.shows("Or a token"), is_signed_in(None)))
    page.get_by_label("Or a token").fill(tour.token)
    tour.use("Sign in", both(tour.shows("Sign out"), is_signed_in("me")))


@tour_of("Cluster")
def _cluster(tour: Tour) -> None:
    node = "test-node"
    is_cordoned = tour.has(f"nodes/{node}", cordoned=True)
    is_draining = no(tour.has(f"nodes/{node}", drainTime=None))
    tour.open("")
    try:
        tour.use("Accept no new sandboxes", is_cordoned, menu=node)
        tour.use("Accept new sandboxes", no(is_cordoned), menu=node)
        tour.submit("Drain…", "Drain", is_draining, {"Minutes": "60"}, menu=node)
        tour.use("End the drain", both(no(is_draining), no(is_cordoned)), menu=node)
    finally:
        tour.call("POST", f"nodes/{node}:uncordon", {})


@tour_of("Images")
def _images(tour: Tour) -> None:
    is_stored = tour.lists("images", references=["docker.io/team/app:v1"])
    tour.open("images", refused="/v1/images")
    with tempfile.TemporaryDirectory() as directory:
        layout = busybox_image(Path(directory, "image"))
        archive = Path(shutil.make_archive(str(layout), "tar", layout))
        tour.submit("Import a file", "Import", is_stored, {"File": archive, "Name": "team/app:v1"})
    tour.use("Refresh", lambda: any("/resources" in it for it in tour.urls))
    dialog = tour.page.get_by_role("dialog")
    tour.use("Pull an image", dialog.count)
    tour.use("Cancel", no(dialog.count))

    is_ready = tour.is_in("sandboxes/app", "READY")
    tour.submit("New sandbox…", "Create", is_ready, {"Name": "app"}, menu="team/app:v1")
    assert "team/app:v1" in tour.call("GET", "sandboxes/app")["spec"]["image"]
    tour.call("DELETE", "sandboxes/app")
    tour.wait("the deletion", no(tour.lists("sandboxes", name="app")))
    tour.open("images")
    tour.submit("Remove…", "Remove", no(is_stored), menu="team/app:v1")


@tour_of("Snapshots")
def _snapshots(tour: Tour) -> None:
    tour.run(tour.create("web"), "printf saved > a")
    tour.call("POST", "snapshots", {"sandbox": "web", "name": "first"})
    tour.open("snapshots", refused="/v1/snapshots")
    has_files = tour.has_file("sandboxes/copy", "a", b"saved")
    tour.submit("New sandbox…", "Create", has_files, {"Name": "copy"}, menu="first")
    tour.open("snapshots")
    tour.submit("Delete…", "Delete", no(tour.lists("snapshots", name="first")), menu="first")


@tour_of("Volumes")
def _volumes(tour: Tour) -> None:
    exists = tour.lists("volumes", name="data", sizeBytes=64 << 20)
    tour.open("volumes", refused="/v1/volumes")
    tour.submit("New volume", "Create", exists, {"Name": "data", "Size": "64 MiB"})
    tour.submit("Delete…", "Delete", no(exists), menu="data")


@tour_of("Secrets")
def _secrets(tour: Tour) -> None:
    def has_new_value() -> object:
        tour.run(sandbox, "printf $KEY > key")
        return tour.has_file(sandbox, "key", b"new")()

    exists = tour.lists("secrets", name="API", hosts=["example.org"])
    tour.open("secrets", refused="/v1/secrets")
    fields = {"Name": "API", "Value": "long enough", "Only for the hosts": "example.org"}
    tour.submit("New secret", "Store", exists, fields)
    tour.submit("Delete…", "Delete", no(exists), menu="API")
    tour.call("POST", "secrets", {"name": "KEY", "value": "old"})
    sandbox = tour.create("web", secrets=[{"name": "KEY"}])
    tour.submit("New value…", "Store", has_new_value, {"Value": "new"}, menu="KEY")


@tour_of("Projects")
def _projects(tour: Tour) -> None:
    name = f"{tour.project}-team"
    path = f"projects/{name}"
    limits = {
        "Sandboxes": ("5", "sandboxes", 5),
        "CPU cores": ("1.5", "cpuMillicores", 1500),
        "Memory": ("1 GiB", "memoryBytes", 1 << 30),
        "Disk": ("2 GiB", "diskBytes", 2 << 30),
        "Devices, such as GPUs": ("2", "devices", 2),
        "Volumes": ("3", "volumes", 3),
        "New sandboxes per second": ("4", "createsPerSecond", 4),
    }
    fields = {label: text for label, (text, _, _) in limits.items()}
    quota = {field: value for _, field, value in limits.values()}
    tour.open("projects", refused="/v1/projects")
    tour.submit("New project", "Create", tour.has(path, quota=quota), fields | {"Name": name})
    # The form keeps the limits that it does not show.
    tour.call("PATCH", path, {"quota": {"snapshots": 9}})
    is_changed = tour.has(path, quota=quota | {"sandboxes": 7, "snapshots": 9}, weight=2)
    fields = {"Sandboxes": "7", "Weight": "2"}
    tour.submit("Change the limits…", "Save", is_changed, fields, menu=name)
    tour.call("POST", "secrets", {"name": "KEY", "value": "value"}, project=name)
    also = "Also delete its histories, saved images, recordings, secrets and registry logins"
    tour.submit("Delete…", "Delete", no(tour.has(path)), {also: True}, menu=name)


@tour_of("Tokens")
def _tokens(tour: Tour) -> None:
    def is_valid(secret: str) -> Effect:
        headers = {"authorization": f"Bearer {secret}"}
        return lambda: tour.gateway.client.request("GET", "/v1/caller", None, headers).status == 200

    shown = tour.page.locator(".health code")
    exists = tour.lists("tokens", name="ci", role="ROLE_ADMIN", project=tour.project)
    tour.open("tokens", refused="/v1/tokens")
    fields = {"Name": "ci", "Role": "ROLE_ADMIN", "Project": tour.project}
    tour.submit("New token", "Create", exists, fields)
    old = shown.inner_text()
    tour.use("Copy", tour.has_copied(old))
    tour.wait("the first secret", is_valid(old))
    tour.submit("New secret…", "Replace", no(is_valid(old)), menu="ci")
    new = shown.filter(has_not_text=old).inner_text()
    tour.wait("the second secret", is_valid(new))
    tour.submit("Revoke…", "Revoke", both(no(exists), no(is_valid(new))), menu="ci")
