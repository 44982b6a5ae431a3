8400162 Layout
2.844 Send name=steady-Orders count=25 every_s=3.53
66.217 Consume name=c21 kind=grpc work_s=6 fails=first
66.322 Consume name=c22 kind=push attempts=2
67.322 Dledger line='admin deleteSubGroup -g billing --force' repeats=1
71.772 Consume name=c26 kind=grpc
