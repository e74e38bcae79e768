"""The projects of a cluster, and their usage."""

from prism.project.v1 import project_pb2 as pb

from prism_client.aio.connection import Connection


async def create_project(connection: Connection, request: pb.CreateProjectRequest) -> pb.Project:
    """Create a project."""
    return await connection.call(lambda stubs: stubs.projects.CreateProject, request)


async def update_project(connection: Connection, request: pb.UpdateProjectRequest) -> pb.Project:
    """Change the settings of a project that the request has."""
    return await connection.call(lambda stubs: stubs.projects.UpdateProject, request)


async def list_projects(connection: Connection) -> list[pb.Project]:
    """Return all projects that the caller may see."""
    pages = connection.pages(lambda stubs: stubs.projects.ListProjects, pb.ListProjectsRequest())
    return [each async for page in pages for each in page.projects]


async def get_project(connection: Connection, name: str = "") -> pb.Project:
    """Return a project; by default, the project of the connection."""
    request = pb.GetProjectRequest(name=name)
    return await connection.call(lambda stubs: stubs.projects.GetProject, request)


async def delete_project(connection: Connection, name: str, *, delete_data: bool) -> None:
    """Delete a project with its tokens."""
    request = pb.DeleteProjectRequest(name=name, delete_data=delete_data)
    await connection.call(lambda stubs: stubs.projects.DeleteProject, request)


async def list_usage(connection: Connection, first_day: str, last_day: str) -> list[pb.DayUsage]:
    """Return the daily usage of all projects that the caller may see."""
    request = pb.ListUsageRequest(first_day=first_day, last_day=last_day)
    pages = connection.pages(lambda stubs: stubs.projects.ListUsage, request)
    return [each async for page in pages for each in page.days]
