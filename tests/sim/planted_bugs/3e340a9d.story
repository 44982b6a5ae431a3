0 Layout members=3 has_spare=True
0 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner'
14 Dledger line='admin replaceMember -m n3 -b broker-a --force'
