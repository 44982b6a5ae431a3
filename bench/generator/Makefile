# `make` builds ./load. `make SANITIZE=1` builds it with address and undefined-behaviour checks.
CC ?= cc
CFLAGS ?= -O2
BINARY ?= load
FLAGS := -std=c23 -D_GNU_SOURCE -Wall -Wextra -Werror
ifdef SANITIZE
FLAGS += -g -fsanitize=address,undefined -fno-sanitize-recover=all
endif
ifneq ($(wildcard /usr/include/openssl/ssl.h),)
TLS := -DWITH_TLS -lssl -lcrypto
endif
SOURCES := main.c loads.c connection.c figures.c crc32c.c signature.c tls.c \
	remoting.c amqp.c nats.c kafka.c

$(BINARY): $(SOURCES) generator.h Makefile
	$(CC) $(FLAGS) $(CFLAGS) -o $@ $(SOURCES) -lm $(TLS)

relay: relay.c Makefile
	$(CC) $(FLAGS) $(CFLAGS) -o $@ relay.c

clean:
	rm -f $(BINARY) relay

.PHONY: clean
