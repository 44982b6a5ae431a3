0 Layout
0 Send name=first
1 Mishap sender=p1 for_s=3
1.1 Send name=m
