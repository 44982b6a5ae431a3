# A delayed wipeWritePerm reaches the next leader after addWritePerm has succeeded.
0 Layout
0 Send name=m key=k1
1 Dledger line='admin wipeWritePerm -b broker-a' late_at=1 late_s=30
7 Dledger line='admin addWritePerm -b broker-a'
9 Dledger line='admin transferLeader -t n1 -b broker-a'
11 Dledger line='admin transferLeader -t n2 -b broker-a'
25 Dledger line='health'
33 Dledger line='health'
