469 Layout
0 Send name=m delay_s=8
0.5 Consume name=c
2 Dledger line='admin purgeQueue -g billing -t Orders --scheduled --force'
