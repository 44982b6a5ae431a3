5 Layout
# The verdicts must arrive while the deletion is being written, so the story tries three times.
0 Dledger line='admin updateTopic -t Mail'
0.5 Consume name=c topics=Mail
1 Send name=mail topic=Mail count=3 every_s=2 concurrently=True transaction_s=0.1 waits_for_command=True
1 Send name=a topic=A transaction_s=0.1 waits_for_command=True
2 Dledger line='admin deleteTopic -t A --force'
3 Send name=b topic=B transaction_s=0.1 waits_for_command=True
4 Dledger line='admin deleteTopic -t B --force'
5 Send name=d topic=D transaction_s=0.1 waits_for_command=True
6 Dledger line='admin deleteTopic -t D --force'
