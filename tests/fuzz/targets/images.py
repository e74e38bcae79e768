"""Archives, manifests and configurations of images."""

import contextlib
import io
import json
import tempfile
from pathlib import Path

from prism_agent.images import storage
from prism_agent.images.archive import open_archive, read_archive
from prism_agent.images.commits import layout
from prism_agent.images.worker import tasks
from prism_common.errors import PrismError
from prism_common.image_names import parse_image

_SIZE_MAX = 1 << 20


def run(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path, scratch = Path(directory, "image"), Path(directory, "scratch")
        path.write_bytes(data)
        scratch.mkdir()
        with contextlib.suppress(PrismError), open_archive(path, scratch, _SIZE_MAX) as opened:
            assert opened.stat().st_size <= max(_SIZE_MAX, len(data))
            for image in read_archive(opened, ""):
                parse_image(image.name)
        assert not list(scratch.iterdir())
    # These functions say that they raise ValueError.
    with contextlib.suppress(ValueError):
        layout.layer_digests(data)
    with contextlib.suppress(ValueError):
        _, config = storage.parse_config(data)
        assert config.working_directory[:1] in ("", "/")
        assert "\0" not in "".join((*config.command, *config.entrypoint, config.user))
    request = {"base": data.decode(errors="replace"), "changes": ["ENV A=1"], "settings": ""}
    # These errors end only the worker process.
    with contextlib.suppress(
        PrismError, ValueError, RecursionError, LookupError, TypeError, AttributeError
    ):
        tasks.configure(io.BytesIO(json.dumps(request).encode()))
