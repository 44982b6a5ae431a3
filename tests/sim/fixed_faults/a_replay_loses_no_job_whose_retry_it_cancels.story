# A replay cancels the copies that wait for a third attempt, and their originals run instead.
0 Layout
0 Send name=m key=k1 count=3
1 Consume name=c fails=all retry_after_s=6 for_s=9
11 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0' previews=True
12 Dledger line='admin jobs retrying -g billing'
