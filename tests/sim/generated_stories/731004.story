731004 Layout groups=2 has_rare_ticks=True
0 Dledger line='admin updateTopic -t Sessions -w 1 -r 1 -a +message.type=LITE'
0 Dledger line='admin updateTopic -t periodic-report -w 4 -r 4'
0 Crash task=deliveries target=broker-b/leader
0.5 Consume name=c2 kind=ordered-push for_s=3 is_cancelled=True concurrency=4 attempts=3 fails=all failure=reject retry_after_s=5
0.735 Send name=m3 topic=Events key=k3 count=6 every_s=1.5
0.735 Send name=steady-Sessions topic=Sessions key=k3,k2 count=25 every_s=0.57
0.735 Send name=steady-Events topic=Events key=k3,k2 count=25 every_s=0.57
0.735 Send name=steady-Orders key=k3,k2 count=25 every_s=0.57
0.737 Crash task=deliveries target=broker-b/leader
0.747 Crash task='abandoned locks' target=broker-b for_s=2
0.763 Crash task='check back' target=broker-a/n0 for_s=2
1.371 Crash task='held leases' target=broker-b/leader in_callbacks=True
2.359 Crash task='check back' for_s=1
2.967 Crash task=deliveries target=broker-a in_callbacks=True for_s=1
3.31 Crash task='new group checks' target=broker-a for_s=1
3.359 Dledger line='export FILE' interrupts=True kill_at=1 repeats=1
3.366 Crash task='check back' in_callbacks=True for_s=2
3.876 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 1}}}'"'"'' late_at=2 repeats=1
3.978 Crash task='held leases' target=broker-b/n0 in_callbacks=True for_s=1
4.319 Crash task='abandoned locks' target=broker-a/n0 in_callbacks=True for_s=1
4.336 Send name=m6 topic=Sessions key=k2 count=20 every_s=1.5
4.338 Dledger line='admin resendDeadLetters -g gateway -i DEAD --to Sessions' shell=s7 interrupts=True ctrl_c_at=1 repeats=1
4.655 Crash task=deliveries in_callbacks=True for_s=1
4.808 Crash task='abandoned locks' target=broker-a
4.987 Dledger line='admin discardDeadLetters -g billing --all --force' shell=s7 kill_at=1
5.043 Crash task='new group checks' for_s=2
5.233 Dledger line='export FILE' late_at=1 repeats=1
5.261 Crash task='held leases' target=broker-a in_callbacks=True for_s=2
5.574 Crash task='new group checks' target=broker-a in_callbacks=True for_s=1
6.111 Crash task='new group checks' target=broker-a for_s=2
6.815 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 2}}}'"'"' --force' kill_at=2 repeats=1
7.457 Crash task='held leases' target=broker-a
9.014 Send name=m11 key=k2 count=20 every_s=1.5 timeout_s=3
9.037 Crash task='abandoned locks' target=broker-b
9.907 Send name=m12 topic=Sessions key=k3 count=3 timeout_s=60
10.416 Send name=m13 producer=p13 key=k2 count=6 every_s=1.5
10.417 Dledger line='export FILE' shell=s14 interrupts=True late_at=1 repeats=1
10.417 Crash task='held leases' target=broker-a in_callbacks=True for_s=1
10.419 Crash task=deliveries target=broker-a in_callbacks=True
10.805 Dledger line='import FILE --force' shell=s14 late_at=1 late_s=20
10.812 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 1}}}'"'"' --force' shell=s14 interrupts=True previews=True repeats=1
11.033 Crash task='check back' target=broker-b/n0 in_callbacks=True for_s=2
11.24 Send name=m17 topic=Sessions producer=p2 key=k2 count=6 every_s=1.5 as_batch=True
11.242 Crash task='held leases' target=broker-b for_s=1
11.266 Crash task='new group checks' target=broker-b/n0 in_callbacks=True
11.29 Send name=m18 key=k3,k2 count=20 every_s=0.5 timeout_s=1
12.673 Crash task=deliveries target=broker-b/leader for_s=2
14.298 Dledger line='admin locateMessage m17.0'
14.3 Consume name=late group=archive kind=keyed-pop topics=Events work_s=1
