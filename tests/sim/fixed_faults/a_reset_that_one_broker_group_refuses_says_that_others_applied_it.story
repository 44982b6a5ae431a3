8000434 Layout groups=2
0.919 Send name=steady-Orders tag=a,b count=25 every_s=3.41
1.919 Dledger line='admin deleteTopic -t Orders --force' ctrl_c_at=1
2.919 Consume name=c29 kind=keyed-pop
3.919 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0' insists=True
