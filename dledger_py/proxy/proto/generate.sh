#!/bin/sh
# Generates the *_pb2 files. Run it from the repository root. It needs npm and micromamba.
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
    prefix=$(mktemp -du -p "$work")
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1"
    "$prefix/bin/protoc" -I "$work" "$2" "$work/$here"/*.proto
}
# The code of later versions refuses an older protobuf, and some newer ones warn about it.
generate libprotobuf=4.25.1 --python_out=.
# The stubs of that version do not accept a timedelta for a duration.
generate libprotobuf --pyi_out=.
