731003 Layout members=3 has_spare=True
0.5 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner'
1.5 Mishap sender=p1 after_s=0.002 how=block for_s=8
1.5 Send name=m1 key=k3, count=4 every_s=4 concurrently=True
1.5 Send name=steady-Orders key=k3, count=25 every_s=0.96
1.914 Dledger line='admin discardDeadLetters -g billing -i DEAD' shell=s3 interrupts=True
1.927 Dledger line='admin resendDeadLetters -g billing --all' shell=s3
3.34 Dledger line='admin resendDeadLetters -g billing --all' shell=s3 interrupts=True
3.524 Outage target=broker-a for_s=0.1
3.543 Dledger line='admin removeMember -m n0 -b broker-a' shell=s7
12.032 Dledger line='admin transferLeader -t n0 -b broker-a' shell=s7
13.404 Dledger line='admin resendDeadLetters -g billing -i DEAD'
13.615 Dledger line='admin discardDeadLetters -g billing -i DEAD' interrupts=True previews=True
14.831 Send name=m11 producer=p2 key=k3 concurrently=True
17.155 Mishap sender=c12 for_s=0.5
17.155 Consume name=c12 kind=ordered-push for_s=3 concurrency=4 attempts=1 fails=all failure=reject retry_after_s=5
18.761 Outage target=broker-a for_s=0.1
18.774 Mishap sender=c15 request=3 after_s=0.002 how=kill for_s=8
18.774 Consume name=c15 kind=ordered-grpc concurrency=4 lease_s=10 fails=some failure=reject
18.921 Dledger line='admin purgeQueue -g billing -t Orders --scheduled --dry-run'
21.768 Send name=m18 producer=p2 count=6 concurrently=True timeout_s=1
21.976 StartGroup group=broker-b
22.303 LoseDisk group=broker-b node=n1
22.677 Mishap sender=p1 for_s=8
22.677 Send name=m21 count=3 every_s=1.5 concurrently=True timeout_s=3
24.098 BackUp group=broker-a,broker-b
24.106 Dledger line='admin consumerProgress -g billing'
