0 Layout enforces_access=True
0 Send name=m
1 Stranger disguise='wrong secret'
