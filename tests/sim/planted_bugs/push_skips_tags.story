0 Layout
0 Send name=first tag=a
1 Consume name=old kind=push tags=a
1 Consume name=new kind=push tags=a,b
8 Send name=later tag=b,b,a count=9
