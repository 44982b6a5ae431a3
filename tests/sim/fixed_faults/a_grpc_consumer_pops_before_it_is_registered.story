# A gRPC consumer that was not registered yet skipped a message that another consumer wanted.
271 Layout
0 Send name=m2 key=k1 tag=a,b,a count=6
2 Consume name=c7 kind=ordered-grpc fails=all failure=reject
3.851 Consume name=c8 kind=ordered-grpc tags=b
