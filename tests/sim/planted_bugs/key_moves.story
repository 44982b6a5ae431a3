0 Layout
0 Send name=m key=k1 count=8 every_s=0.1
