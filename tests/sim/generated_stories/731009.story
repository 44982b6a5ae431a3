731009 Layout members=3 standbys=1 has_spare=True has_rare_ticks=True enforces_access=True
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
0 Dledger line='admin updateTopic -t periodic-report -w 4 -r 4'
0.003 Stranger
0.5 Dledger line='admin addMember -m n3 -a 10.0.0.4:10912 -b broker-a --learner'
1.5 Dledger line='admin addMember -m n5 -a 10.0.0.6:10912 -b broker-a --site west'
2.111 PowerFailure at_write=1 for_s=0.1
2.5 Mishap sender=p4 how=slow for_s=3
2.5 Send name=m4 producer=p4 tag=a,b,a count=4 concurrently=True delay_s=25
2.5 Send name=steady-Orders key=k2,k3,k1 tag=a,b count=25 every_s=0.48
2.576 Outage target=broker-a for_s=0.1
2.591 Outage target=broker-a how=stop for_s=0.1
2.592 Stranger
2.63 Mishap sender=c8 request=2 for_s=0.5
2.63 Consume name=c8 kind=keyed-pop tags=a for_s=3 lease_s=4 fails=all failure=reject retry_after_s=20
2.636 Stranger disguise='other user'
3.072 Mishap sender=c10 for_s=8
3.072 Consume name=c10 kind=keyed-pop tags=a for_s=3 lease_s=4 fails=all failure=reject retry_after_s=20
3.369 BackUp
4.517 Dledger line='admin locateMessage m4.0'
4.523 Dledger line='site switch main -b broker-a' shell=s14
4.551 Dledger line='site rejoin main --accept-data-loss' shell=s14 late_at=2 late_s=20 repeats=1
4.695 Dledger line='admin purgeQueue -g periodic-report -t periodic-report --scheduled --dry-run'
5.124 Outage target=broker-a for_s=0.1
5.173 Consume name=c18 group=periodic-report kind=periodic topics=periodic-report for_s=8 concurrency=4 lease_s=4 attempts=1 work_s=15 fails=some failure=release
6.065 Stranger disguise='wrong secret'
7.467 Outage target=main for_s=20
11.891 Dledger line='admin resendDeadLetters -g billing --all'
11.943 Dledger line='admin consumerProgress -g periodic-report'
11.943 RotateSecret
