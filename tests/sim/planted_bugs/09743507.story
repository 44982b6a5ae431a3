0 Layout
0 Send name=m
1 Consume name=c for_s=1 fails=all failure=reject
4 Dledger line='admin unsubscribeGroup -g billing -t Orders --force'
5 Dledger line='admin resendDeadLetters -g billing --all'
