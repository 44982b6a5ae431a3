0 Layout
0 Send name=m repeat_after_s=5
6 Send name=last
