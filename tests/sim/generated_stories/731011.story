731011 Layout name_servers=2
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -b broker-a'
0.002 Crash task=ledger
0.5 Outage target=servers how=stop for_s=8
0.502 Crash task='new group checks'
0.504 Mishap sender=p1 after_s=0.005 how=stop for_s=3
0.504 Send name=m2 count=20 every_s=4 concurrently=True as_batch=True delay_s=1 recall_after_s=5
0.504 Send name=steady-Orders key=k3, count=25 every_s=0.68
0.504 Crash task='check back' in_callbacks=True for_s=1
0.504 Crash task='archive reads' target=broker-a/n0
2.02 Crash task='new group checks' target=broker-a for_s=2
2.922 Crash task=deliveries target=broker-a in_callbacks=True
3.284 Crash task=deliveries target=broker-a/n0
3.344 Mishap sender=p2 after_s=0.005 how=slow for_s=3
3.344 Send name=m4 producer=p2 count=2 every_s=4 concurrently=True as_batch=True delay_s=25 names_the_time=True recall_after_s=5
3.347 Send name=m6 concurrently=True delay_s=8
3.36 Crash task='check back' target=broker-a in_callbacks=True
3.374 Crash task=redelivery target=broker-a in_callbacks=True
3.913 Crash task='new group checks' for_s=1
4.636 Crash task='new group checks' target=broker-a
6.293 Outage target=broker-a for_s=0.1
6.311 Crash task='new group checks'
6.32 Consume name=c8 kind=push for_s=3 attempts=1 fails=all failure=reject
6.521 Crash task=redelivery in_callbacks=True
8.398 Dledger line='admin jobs retrying -g billing'
8.884 Outage target=broker-a how=stop for_s=0.1
8.892 BadLink source=operator target=broker-a/leader for_s=20
8.899 Crash task='cold reads' target=broker-a/n0
8.904 Crash task=deliveries target=broker-a in_callbacks=True
12.723 Mishap request=2 after_s=0.005 for_s=3
13.004 Crash task='new group checks' in_callbacks=True
13.019 Crash task=ledger
13.096 Mishap sender=p1 after_s=0.005 how=reset for_s=3
13.096 Send name=m13 key=k3, count=20 every_s=4 concurrently=True as_batch=True delay_s=1
13.099 Crash task='check back' in_callbacks=True for_s=2
13.113 Crash task=deliveries target=broker-a
13.124 Crash task=deliveries target=broker-a/n0 in_callbacks=True
17.019 Consume name=c15 kind=push for_s=3 attempts=3 work_s=15
17.02 Crash task=deliveries target=broker-a for_s=2
17.029 Dledger line='admin jobs retrying -g billing'
17.029 Crash task=retention in_callbacks=True
17.029 Crash task='check back' target=broker-a in_callbacks=True
17.029 Crash task='check back' in_callbacks=True for_s=1
17.029 Crash task='new group checks' in_callbacks=True
