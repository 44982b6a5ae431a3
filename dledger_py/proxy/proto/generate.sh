#!/bin/sh
# Generates the *_pb2 files. Run it from the repository root with grpcio-tools 1.74.0 installed.
# Later versions need a newer protobuf than pyproject.toml requires.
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
python -m grpc_tools.protoc -I "$work" --python_out=. --pyi_out=. "$work/$here"/*.proto
