61 Layout
0 Send name=m transaction_s=0.1 second_verdict=same second_verdict_after_s=1
