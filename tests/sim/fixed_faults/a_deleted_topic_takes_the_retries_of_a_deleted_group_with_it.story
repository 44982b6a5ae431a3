8100174 Layout
0 Dledger line='admin deleteTopic -t Orders --force'
1 Send name=m20
2 Consume name=c21 kind=ordered-worker for_s=3 attempts=2 fails=first failure=reject
12.19 Dledger line='admin resendDeadLetters -g billing -i DEAD'
13.19 Dledger line='admin deleteSubGroup -g billing --force'
