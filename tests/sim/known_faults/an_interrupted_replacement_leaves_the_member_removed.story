0 Layout members=3
1 Dledger line='admin replaceMember -m n1 -b broker-a --force' kill_at=1 repeats=1
