731015 Layout groups=2 members=3 name_servers=2 shares_machines=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -o true'
0.5 Consume name=c1 kind=ordered-grpc for_s=3 fails=all failure=reject retry_after_s=5
0.584 Consume name=c2 group=shipping kind=ordered-grpc for_s=14.433 lease_s=10
1.775 Send name=m3 producer=p3 key=k3,k2, count=2 every_s=0.5
1.775 Send name=steady-Orders key=k3,k2, count=25 every_s=1.26
2.038 Dledger line='admin consumerProgress -g shipping'
3.888 Mishap sender=p1 after_s=0.002 for_s=0.5
3.888 Send name=m5 key=k3,k2, timeout_s=60 priority=1
5.669 Dledger line='admin resendDeadLetters -g shipping --all'
6.712 Dledger line='admin resendDeadLetters -g shipping -i DEAD' interrupts=True previews=True insists=True
7.125 Dledger line='admin discardDeadLetters -g shipping --all --force' interrupts=True previews=True insists=True
7.127 Dledger line='admin deleteTopic -t Orders --force' shell=s10 previews=True ctrl_c_at=4
7.127 Damage group=broker-b node=n2 files='newest snapshot'
8.642 Dledger line='admin deleteTopic -t Orders' shell=s10 interrupts=True previews=True
10.361 Dledger line='admin updateTopic -t Orders -w 2 -r 4 --force' shell=s10 insists=True
12.34 Mishap sender=p1 for_s=0.5
12.34 Send name=m13 key=k2
12.566 Damage files=queues
14.86 Outage target=broker-b for_s=0.1
14.904 Consume name=c16 group=shipping kind=broadcast for_s=0.113 concurrency=4 work_s=15 fails=first failure=reject retry_after_s=5
14.908 Dledger line='admin deleteSubGroup -g shipping --force' shell=s17
16.917 Dledger line='admin unsubscribeGroup -g shipping -t Orders' shell=s17 interrupts=True
17.056 Outage target=broker-a how=stop for_s=0.1
17.087 Dledger line='admin purgeQueue -g billing -t Orders --scheduled --dry-run'
17.089 Consume name=c21 group=shipping kind=ordered-grpc for_s=0.888 concurrency=4 work_s=6 fails=some failure=reject
19.877 Dledger line='admin unsubscribeGroup -g shipping -t Orders --force' interrupts=True
20.065 Dledger line='admin deleteTopic -t Orders --force' shell=s23 interrupts=True previews=True late_at=3 insists=True
20.131 Dledger line='admin deleteTopic -t Orders' shell=s23 previews=True ctrl_c_at=1 repeats=1
20.421 Dledger line='admin updateTopic -t Orders -w 2 -r 4 --force' shell=s23
20.795 Outage target=broker-a for_s=0.1
20.844 Send name=m27 key=k2 every_s=0.5 timeout_s=1 priority=1
31.598 Dledger line='admin resendDeadLetters -g billing --all'
31.607 Dledger line='admin consumerProgress -g shipping'
