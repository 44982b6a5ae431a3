0 Layout
0 Send name=first
1 Outage target=broker-a
1.1 Send name=m key=k1 count=8 concurrently=True
