# A tool that is killed after its first request leaves the member in its broker group.
0 Layout members=3
1 Dledger line='admin replaceMember -m n1 -b broker-a --force' kill_at=1 repeats=1
