#!/bin/sh
# Generates the *_pb2 files. Run it from the repository root with Python 3.11 or 3.12.
set -eu
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
here=dledger_py/proxy/proto
mkdir -p "$work/$here"
(cd "$work" && tar xf "$(npm pack --silent rocketmq-client-nodejs@1.0.8)")
for name in definition service; do
    sed -e 's/^package apache/package dledger/' -e "s,\"apache/rocketmq/v2,\"$here," -e '/^option /d' \
        "$work/package/proto/apache/rocketmq/v2/$name.proto" >"$work/$here/$name.proto"
done
generate() {
    python -m pip install --quiet --target "$work/$1" "grpcio-tools==$1"
    PYTHONPATH="$work/$1" python -m grpc_tools.protoc -I "$work" "$2" "$work/$here"/*.proto
}
# The code of later versions refuses an older protobuf, and some newer ones warn about it.
generate 1.62.3 --python_out=.
# The stubs of earlier versions do not accept a timedelta for a duration.
generate 1.74.0 --pyi_out=.
