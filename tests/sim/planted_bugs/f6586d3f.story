0 Layout groups=2
0 Send name=first count=4
1 Consume name=c
2 Mishap sender=p1 for_s=3
2.1 Send name=m delay_s=8 recall_after_s=3
