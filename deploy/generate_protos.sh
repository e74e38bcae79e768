#!/bin/sh
# Generates the Python code of the protos. Usage: generate_protos.sh [OUT_DIR] (default: proto).
# Needs grpcio-tools and mypy-protobuf from the development environment on PATH.
set -eu
cd "$(dirname "$0")/.."
out=${1:-proto}
mkdir -p "$out"
descriptors=$(mktemp)
trap 'rm -f "$descriptors"' EXIT
find proto/prism -name '*.proto' | LC_ALL=C sort | xargs python3 -m grpc_tools.protoc \
  --proto_path=proto --proto_path=proto/third_party \
  --python_out="$out" --grpc_python_out="$out" \
  --mypy_out="quiet:$out" --mypy_grpc_out="quiet:$out" \
  --include_source_info --descriptor_set_out="$descriptors"
python3 deploy/write_comments.py "$descriptors" "$out/prism/comments.json"
# The generated code refuses older versions of protobuf and grpcio than the generators', but works with
# them. Users of the Python SDK have the versions that their other packages need.
find "$out" -name '*_pb2.py' -exec sed -i \
  -e '/^from google.protobuf import runtime_version /d' \
  -e '/^_runtime_version.ValidateProtobufRuntimeVersion($/,/^)$/d' {} +
find "$out" -name '*_pb2_grpc.py' -exec sed -i \
  -e '/^import warnings$/d' -e '/^GRPC_GENERATED_VERSION = /,/^    )$/d' {} +
find proto/prism -type d ! -name __pycache__ | while read -r directory; do
  : > "$out/${directory#proto/}/__init__.py"
done
# Type checkers of other projects read the types of packages with this file.
: > "$out/prism/py.typed"
