"""Runs in each Jupyter kernel for Python when it starts.

It adds structured data to results that are tables, charts, lists and dictionaries. Images are shown
when code shows or saves them.
"""

import contextlib
import datetime
import json
import math
import sys

from IPython import get_ipython
from IPython.core.formatters import BaseFormatter, JSONFormatter
from IPython.display import display
from traitlets import ObjectName, Unicode


def to_json(value):
    """Return a value with only the types of JSON. Jupyter fails the cell for any other type."""
    if hasattr(value, "tolist"):  # from NumPy
        value = value.tolist()
    if isinstance(value, dict):
        return {str(key): to_json(each) for key, each in value.items()}
    if isinstance(value, (list, tuple, set)):
        return [to_json(each) for each in value]
    if isinstance(value, datetime.date):
        return value.isoformat()
    is_number = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_number or value is None else str(value)


class DataFormatter(BaseFormatter):
    """Returns the columns of a table."""

    format_type = Unicode("e2b/data")
    print_method = ObjectName("_repr_e2b_data_")
    _return_type = dict

    def __call__(self, value):
        """Return the data of a value, or None."""
        pandas = sys.modules.get("pandas")
        if pandas is None or not isinstance(value, pandas.DataFrame):
            return super().__call__(value)
        return to_json(value.to_dict(orient="list"))


class ChartFormatter(BaseFormatter):
    """Returns the data of a chart, if the image has the package e2b_charts."""

    format_type = Unicode("e2b/chart")
    print_method = ObjectName("_repr_e2b_chart_")
    _return_type = dict

    def __call__(self, value):
        """Return the data of a value, or None."""
        figure = sys.modules.get("matplotlib.figure")
        if figure is None or not isinstance(value, figure.Figure):
            return super().__call__(value)
        with contextlib.suppress(Exception):
            from e2b_charts import chart_figure_to_dict

            return chart_figure_to_dict(value)
        return None


class DictionaryFormatter(JSONFormatter):
    """Returns lists and dictionaries as they are."""

    def __call__(self, value):
        """Return the data of a value, or None."""
        if isinstance(value, (dict, list)):
            with contextlib.suppress(TypeError, ValueError):
                return to_json(json.loads(json.dumps(value)))
        return super().__call__(value)


def show_images():
    """Let `image.show()` and `image.save(path)` display the image."""
    from PIL import Image, ImageShow

    save = Image.Image.save

    def save_and_display(self, fp, *arguments, **options):
        save(self, fp, *arguments, **options)
        if isinstance(fp, str):
            display(self)

    Image.Image.save = save_and_display
    # This viewer takes precedence over desktop image viewers.
    ImageShow.register(ImageShow.IPythonViewer, 0)


formatter = get_ipython().display_formatter
for kind in (DataFormatter, ChartFormatter, DictionaryFormatter):
    instance = kind(parent=formatter)
    formatter.formatters[instance.format_type] = instance
formatter.formatters["text/plain"].max_seq_length = 0
with contextlib.suppress(ImportError):
    show_images()
