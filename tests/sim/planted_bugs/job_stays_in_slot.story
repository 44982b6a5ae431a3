208 Layout
0 Send name=m count=2 delay_s=25
0.5 Consume name=c
1 Dledger line='admin runJob -g billing -i SCHEDULED' job_index=-1
