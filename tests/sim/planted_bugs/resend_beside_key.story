0 Layout
0 Send name=dead key=k1
1 Consume name=strict kind=keyed-pop for_s=1 fails=all failure=reject
3 Consume name=slow kind=keyed-pop work_s=15 concurrency=4
4 Send name=busy key=k1
5 Dledger line='admin resendDeadLetters -g billing --all'
