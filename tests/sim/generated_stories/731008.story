731008 Layout members=3 has_spare=True
0.5 Send name=m0 tag=a count=6 concurrently=True delay_s=8 recall_after_s=0.99
0.5 Send name=steady-Orders key=k2, tag=a,b count=25 every_s=3.31
2.88 Send name=m1 key=k2 tag=a,b,a count=2 concurrently=True as_batch=True
4.691 Dledger line='admin transferLeader -t n0 -b broker-a' shell=s2
5.575 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner' shell=s3
55.427 Dledger line='admin consumerProgress -g billing'
57.939 Dledger line='admin transferLeader -t n3 -b broker-a' shell=s5
58.23 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner' shell=s5
58.403 Dledger line='admin replaceMember -m n3 -b broker-a --force' shell=s5
58.407 Send name=m8 tag=a count=20 every_s=0.5 concurrently=True
61.127 Consume name=c9 kind=keyed-pop tags=a for_s=0.642 fails=all failure=reject retry_after_s=0
61.869 Consume name=c10 kind=ordered-worker tags=a is_killed=True concurrency=4 lease_s=4 attempts=1 work_s=15 fails=some retry_after_s=20
62.89 Dledger line='admin jobs scheduled -g billing'
62.893 Consume name=c12 kind=ordered-worker tags=a is_killed=True attempts=2 work_s=6 fails=some failure=reject retry_after_s=0
63.269 Dledger line='admin transferLeader -t n0 -b broker-a' interrupts=True repeats=1
65.775 Dledger line='admin replaceMember -m n0 -b broker-a' repeats=1
66.746 Dledger line='admin printMsg -t Orders'
66.984 Consume name=c16 kind=keyed-pop tags=a for_s=25 concurrency=4 fails=first failure=reject
67.396 Dledger line='admin addMember -m n0 -a 10.0.0.1:10912 -b broker-a'
67.45 Dledger line='admin addMember -m n0 -a 10.0.0.1:10912 -b broker-a --learner' repeats=1
67.453 Dledger line='admin jobs scheduled -g billing'
67.849 Send name=m20 key=k2 tag=a count=20 every_s=0.5 concurrently=True
69.923 Dledger line='admin addMember -m n0 -a 10.0.0.1:10912 -b broker-a' shell=s21 interrupts=True
71.406 Dledger line='admin removeMember -m n0 -b broker-a' shell=s21 repeats=1
72.471 Dledger line='admin replaceMember -m n0 -b broker-a --force' shell=s21 interrupts=True
79.355 Dledger line='admin replaceMember -m n3 -b broker-a --force' shell=s24 repeats=1
82.737 Dledger line='admin jobs retrying -g billing'
