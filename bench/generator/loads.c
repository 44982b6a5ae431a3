/* The loads, which decide what is sent and when: closed loops, an open loop, and a loop that
 * survives the failure of its server. */

#include "generator.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    REFUSED_MIN = 10,           /* rejected sends that are tolerated in any run */
    REFUSED_SHARE = 100,        /* A long run tolerates one rejection in this many sends. */
    OPEN_LOOP_BYTES = 64 << 20, /* the most output that is buffered for a stalled server */
    DELIVERIES_MAX = INT32_MAX, /* Each delivery needs one bit of memory. */
};

static struct {
    const struct options *o;
    struct figures figures;
    uint64_t issued, accepted, refused, arrived; /* requests, but `arrived` counts messages */
    uint64_t warm, target;                       /* requests */
    int64_t progress_ns;                         /* the time of the last acceptance or arrival */
} run;

static int64_t timeout_ns() { return (int64_t)(run.o->timeout_s * 1e9); }

static struct connection *open_or_die(const struct options *o, unsigned number,
                                      const char *address) {
    char failure[FAILURE_MAX] = "";
    struct connection *c = connection_open(o, number, address, o->timeout_s, failure);
    if (!c)
        die("%s: %s", address, failure);
    return c;
}

static void done_or_die(bool done, const struct connection *c) {
    if (!done)
        die("%s: %s", c->address, c->failure);
}

/* Create everything that the load needs, and return the address to connect to. */
static const char *declared(const struct options *o) {
    const char *address = o->addresses[0];
    struct connection *c = open_or_die(o, 0, address);
    done_or_die(o->prepared || c->dialect->declare(c, o), c);
    if (c->dialect->leader) {
        const char *leader = c->dialect->leader(c, o, deadline_ns(o));
        address = leader ? leader : address;
    }
    connection_close(c);
    return address;
}

static void stop_if_stuck(const struct connection *c) {
    if (c->lost)
        die("%s: %s", c->address, c->failure);
    if (woken_ns - run.progress_ns > timeout_ns())
        die("%s: no progress for %g s; accepted %" PRIu64 " requests, got %" PRIu64 " messages",
            c->address, run.o->timeout_s, run.accepted, run.arrived);
}

static void count_refusal(const struct connection *c, const char *why) {
    run.refused++;
    run.figures.refused++;
    if (run.refused > REFUSED_MIN && run.refused > run.accepted / REFUSED_SHARE)
        die("%s rejected: %s (%" PRIu64 " of %" PRIu64 " requests)", c->address, why, run.refused,
            run.refused + run.accepted);
}

static void nothing_arrives(struct connection *, const uint8_t *, size_t) {}

static void nothing_fetched(struct connection *, int64_t) {}

/* -- send: a closed loop ---------------------------------------------------------------------- */

static void send_more(struct connection *c) {
    while (run.issued < run.target && window_has_room(&c->window, run.o->in_flight)) {
        c->dialect->publish(c, window_open(&c->window, woken_ns), NULL);
        run.issued++;
    }
}

static void send_accepted(struct connection *c, uint64_t id) {
    int64_t began_ns;
    if (!window_complete(&c->window, id, &began_ns))
        die("%s: accepted request %" PRIu64 ", which is not in flight", c->address, id);
    run.progress_ns = woken_ns;
    if (++run.accepted > run.warm) {
        histogram_add(&run.figures.latencies, woken_ns - began_ns);
        run.figures.count += run.o->batch;
        run.figures.bytes += run.o->batch * run.o->body_bytes;
        if (run.accepted == run.target)
            figures_end(&run.figures, woken_ns);
    } else if (run.accepted == run.warm) {
        figures_begin(&run.figures, woken_ns);
    }
}

static void send_refused(struct connection *c, uint64_t id, const char *why) {
    int64_t began_ns;
    if (window_complete(&c->window, id, &began_ns))
        run.issued--; /* Send another request instead. */
    count_refusal(c, why);
}

static const struct listener SENDING = {send_accepted, send_refused, nothing_arrives,
                                        nothing_fetched};

void load_send(const struct options *o) {
    struct connection *connections[CONNECTIONS_MAX];
    run.o = o;
    run.warm = (o->warm + o->batch - 1) / o->batch;
    run.target = run.warm + (o->count + o->batch - 1) / o->batch;
    const char *address = declared(o);
    o->dialect->compose(o);
    for (unsigned number = 0; number < o->connections; number++) {
        struct connection *c = connections[number] = open_or_die(o, number, address);
        done_or_die(c->dialect->attach_publisher(c, o, deadline_ns(o)), c);
        c->listener = &SENDING;
        loop_add(c);
    }
    woken_ns = run.progress_ns = clock_ns();
    figures_begin(&run.figures, woken_ns);
    while (run.accepted < run.target) {
        for (unsigned number = 0; number < o->connections; number++)
            send_more(connections[number]);
        loop_iterate(woken_ns + timeout_ns() + MS);
        for (unsigned number = 0; number < o->connections; number++)
            stop_if_stuck(connections[number]);
    }
    figures_print(&run.figures, o, "");
    for (unsigned number = 0; number < o->connections; number++)
        connection_close(connections[number]);
}

/* -- drain: read stored messages --------------------------------------------------------------- */

static void drain_arrived(struct connection *, const uint8_t *, size_t size) {
    run.progress_ns = woken_ns;
    if (run.arrived++ >= run.target) /* The last response may contain extra messages. */
        return;
    run.figures.count++;
    run.figures.bytes += size;
    if (run.arrived == run.target)
        figures_end(&run.figures, woken_ns);
}

static void drain_fetched(struct connection *, int64_t took_ns) {
    histogram_add(&run.figures.latencies, took_ns);
}

static void consume_refused(struct connection *c, uint64_t, const char *why) {
    count_refusal(c, why);
}

static void nothing_accepted(struct connection *, uint64_t) {}

static const struct listener DRAINING = {nothing_accepted, consume_refused, drain_arrived,
                                         drain_fetched};

void load_drain(const struct options *o) {
    run.o = o;
    run.target = o->count;
    struct connection *c = open_or_die(o, 0, o->addresses[0]);
    if (c->dialect->leader) {
        const char *leader = c->dialect->leader(c, o, deadline_ns(o));
        if (leader) {
            connection_close(c);
            c = open_or_die(o, 0, leader);
        }
    }
    done_or_die(c->dialect->attach_consumer(c, o, -1, deadline_ns(o)), c);
    c->listener = &DRAINING;
    woken_ns = run.progress_ns = clock_ns();
    figures_begin(&run.figures, woken_ns);
    c->dialect->consume(c);
    loop_add(c);
    while (run.arrived < run.target) {
        loop_iterate(woken_ns + timeout_ns() + MS);
        stop_if_stuck(c);
    }
    done_or_die(c->dialect->finish_consumer(c, deadline_ns(o)), c);
    figures_print(&run.figures, o, "");
    connection_close(c);
}

/* -- e2e: an open loop and its consumers ------------------------------------------------------ */

static struct {
    uint64_t run, total, warm, delivered, wanted, duplicates;
    int64_t first_due_ns;
    double interval_ns;
    uint8_t *seen; /* one bit for each message and group */
} e2e;

static int64_t due_ns(uint64_t sequence) {
    return e2e.first_due_ns + (int64_t)((double)sequence * e2e.interval_ns);
}

static void e2e_accepted(struct connection *c, uint64_t id) {
    int64_t began_ns;
    if (!window_complete(&c->window, id, &began_ns))
        die("%s: accepted request %" PRIu64 ", which is not in flight", c->address, id);
    run.progress_ns = woken_ns;
    run.accepted++;
}

static void e2e_refused(struct connection *c, uint64_t id, const char *why) {
    int64_t began_ns;
    if (window_complete(&c->window, id, &began_ns))
        e2e.wanted -= run.o->groups; /* This message will not arrive. */
    count_refusal(c, why);
}

static void e2e_arrived(struct connection *c, const uint8_t *body, size_t size) {
    struct stamp stamp;
    if (!stamp_read(&stamp, body, size) || stamp.run != e2e.run || stamp.sequence >= e2e.total)
        return;
    uint64_t bit = (uint64_t)(c->number - 1) * e2e.total + stamp.sequence;
    if (e2e.seen[bit / 8] & 1 << bit % 8) {
        e2e.duplicates++;
        return;
    }
    e2e.seen[bit / 8] |= (uint8_t)(1 << bit % 8);
    run.arrived++;
    /* Duplicates do not count as progress, or the run might never end. */
    run.progress_ns = woken_ns;
    if (stamp.sequence < e2e.warm)
        return;
    e2e.delivered++;
    run.figures.bytes += size;
    histogram_add(&run.figures.latencies, woken_ns - stamp.due_ns);
    run.figures.ended_ns = woken_ns;
}

static const struct listener PUBLISHING = {e2e_accepted, e2e_refused, nothing_arrives,
                                           nothing_fetched};
static const struct listener CONSUMING = {nothing_accepted, consume_refused, e2e_arrived,
                                          nothing_fetched};

static void publish_due(struct connection *publisher) {
    /* Latency counts from the time that a message was due, even if a stall kept it from being
     * sent. */
    while (run.issued < e2e.total && due_ns(run.issued) <= woken_ns &&
           window_has_room(&publisher->window, run.o->in_flight)) {
        struct stamp stamp = {e2e.run, run.issued, due_ns(run.issued)};
        publisher->dialect->publish(publisher, window_open(&publisher->window, woken_ns), &stamp);
        if (run.issued++ == e2e.warm)
            figures_begin(&run.figures, stamp.due_ns);
    }
}

static void e2e_prepare(const struct options *o) {
    e2e.run = (uint64_t)clock_ns() << 16 ^ (uint64_t)getpid();
    e2e.warm = o->warm;
    e2e.total = o->warm + (uint64_t)(o->rate * o->seconds);
    e2e.wanted = e2e.total * o->groups;
    e2e.interval_ns = 1e9 / o->rate;
    if (e2e.total == o->warm)
        die("a rate of %g/s for %g s sends no messages", o->rate, o->seconds);
    if (e2e.wanted > DELIVERIES_MAX)
        die("%" PRIu64 " deliveries exceed the limit of %d", e2e.wanted, DELIVERIES_MAX);
    e2e.seen = calloc(1, e2e.wanted / 8 + 1);
    if (!e2e.seen)
        die("out of memory");
}

void load_e2e(const struct options *given) {
    struct connection *connections[GROUPS_MAX + 1];
    struct options changed = *given, *o = &changed;
    char more[200];
    run.o = o;
    o->in_flight = OPEN_LOOP_BYTES / (unsigned)(o->body_bytes + 1024);
    o->in_flight = o->in_flight < IN_FLIGHT_MAX ? o->in_flight : IN_FLIGHT_MAX;
    e2e_prepare(o);
    const char *address = declared(o);
    o->dialect->compose(o);
    for (unsigned number = 0; number <= o->groups; number++) {
        struct connection *c = connections[number] = open_or_die(o, number, address);
        c->listener = number == 0 ? &PUBLISHING : &CONSUMING;
        woken_ns = clock_ns();
        if (number == 0) {
            done_or_die(c->dialect->attach_publisher(c, o, deadline_ns(o)), c);
        } else {
            done_or_die(c->dialect->attach_consumer(c, o, (int)number - 1, deadline_ns(o)), c);
            c->dialect->consume(c);
        }
        loop_add(c);
    }
    woken_ns = run.progress_ns = clock_ns();
    /* Allow time for the consumers' first requests to arrive. */
    e2e.first_due_ns = woken_ns + 50 * MS;
    figures_begin(&run.figures, e2e.first_due_ns);
    while (run.arrived < e2e.wanted || run.accepted + run.refused < e2e.total) {
        publish_due(connections[0]);
        int64_t until_ns = woken_ns + timeout_ns() + MS;
        if (run.issued < e2e.total && window_has_room(&connections[0]->window, o->in_flight))
            until_ns = due_ns(run.issued);
        loop_iterate(until_ns);
        for (unsigned number = 0; number <= o->groups; number++)
            stop_if_stuck(connections[number]);
    }
    figures_end(&run.figures, run.figures.ended_ns); /* the last arrival */
    run.figures.count = e2e.total - e2e.warm;
    double seconds = (double)(run.figures.ended_ns - run.figures.began_ns) / 1e9;
    snprintf(more, sizeof more,
             ",\"groups\":%u,\"delivered\":%" PRIu64 ",\"delivered_per_s\":%.1f,"
             "\"duplicates\":%" PRIu64,
             o->groups, e2e.delivered, (double)e2e.delivered / seconds, e2e.duplicates);
    for (unsigned number = 1; number <= o->groups; number++)
        done_or_die(o->dialect->finish_consumer(connections[number], deadline_ns(o)),
                    connections[number]);
    figures_print(&run.figures, o, more);
    for (unsigned number = 0; number <= o->groups; number++)
        connection_close(connections[number]);
    free(e2e.seen);
}

/* -- gap: the longest time without an accepted send -------------------------------------------- */

/* Sends must be accepted for this long to count as steady. */
constexpr int64_t STEADY_NS = S;
constexpr int64_t PAUSE_NS = 5 * MS;         /* the pause after all nodes have rejected a send */
constexpr int64_t PROBE_NS = 20 * MS;        /* the interval of extra sends during a gap */
/* An unanswered request is resent after this time. */
constexpr int64_t GIVE_UP_NS = S;
/* Switch nodes if the leader is silent for this long. */
constexpr int64_t LEADER_SILENT_NS = S;
constexpr int64_t SERVER_SILENT_NS = 10 * S; /* the same limit if any node accepts sends */
/* Switch nodes after this long with only rejections. */
constexpr int64_t REFUSING_NS = 100 * MS;
constexpr double OPEN_MAX_S = 3;

static struct {
    struct connection *c;
    unsigned place, failures; /* current address; consecutive addresses that failed */
    unsigned lost_connections;
    /* The connection counter. Reusing a number would make sends look like duplicates. */
    unsigned opened;
    bool declared, steady, moves_on;
    int64_t accepted_ns, longest_ns, steady_from_ns, pause_until_ns, probe_ns, opened_ns;
} gap;

static void gap_accepted(struct connection *c, uint64_t id) {
    int64_t began_ns;
    run.progress_ns = woken_ns;
    gap.failures = 0;
    if (gap.steady) {
        run.figures.count++;
        run.figures.bytes += run.o->body_bytes;
        if (woken_ns - gap.accepted_ns > gap.longest_ns)
            gap.longest_ns = woken_ns - gap.accepted_ns;
    }
    gap.accepted_ns = woken_ns;
    /* An abandoned request may be accepted late. It is counted, but its latency is meaningless. */
    if (window_complete(&c->window, id, &began_ns) && gap.steady)
        histogram_add(&run.figures.latencies, woken_ns - began_ns);
}

static void gap_refused(struct connection *c, uint64_t id, const char *why) {
    int64_t began_ns;
    window_complete(&c->window, id, &began_ns);
    connection_fail(c, "%s", why);
    run.figures.refused++;
    gap.steady_from_ns = woken_ns;
    if (c->dialect->leader_only || woken_ns - gap.accepted_ns > REFUSING_NS)
        gap.moves_on = true;
    else
        gap.pause_until_ns = woken_ns + PAUSE_NS;
}

static const struct listener SURVIVING = {gap_accepted, gap_refused, nothing_arrives,
                                          nothing_fetched};

static void gap_next_address() {
    gap.place = (gap.place + 1) % run.o->address_count;
    if (++gap.failures % run.o->address_count == 0)
        gap.pause_until_ns = clock_ns() + PAUSE_NS;
}

static void gap_leave() {
    connection_close(gap.c);
    gap.c = NULL;
    gap.moves_on = false;
    gap_next_address();
}

static double open_s() {
    return run.o->timeout_s < OPEN_MAX_S ? run.o->timeout_s : OPEN_MAX_S;
}

static bool gap_setup(struct connection *c) {
    int64_t until_ns = clock_ns() + (int64_t)(open_s() * 1e9);
    if (!gap.declared && !c->dialect->leader_only) {
        /* If only the leader accepts messages, the first message creates the topic. */
        if (!c->dialect->declare(c, run.o))
            return false;
        gap.declared = true;
    }
    return c->dialect->attach_publisher(c, run.o, until_ns);
}

static void gap_open(char *failure) {
    struct connection *c =
        connection_open(run.o, gap.opened, run.o->addresses[gap.place], open_s(), failure);
    if (c && !gap_setup(c)) {
        snprintf(failure, FAILURE_MAX, "%s", c->failure);
        connection_close(c);
        c = NULL;
    }
    if (!c) {
        gap_next_address();
        return;
    }
    gap.c = c;
    gap.opened++;
    c->listener = &SURVIVING;
    gap.opened_ns = woken_ns = clock_ns();
    loop_add(c);
}

static void gap_send(struct connection *c) {
    while (window_has_room(&c->window, run.o->in_flight))
        c->dialect->publish(c, window_open(&c->window, woken_ns), NULL);
    /* A node that has lost its leader may silently drop the requests in flight. Without probes, the
     * end of the gap would only be seen when the first request is abandoned. */
    if (woken_ns - gap.accepted_ns > PROBE_NS && woken_ns - gap.probe_ns > PROBE_NS &&
        window_has_room(&c->window, UINT32_MAX)) {
        window_forget(&c->window, woken_ns - GIVE_UP_NS);
        c->dialect->publish(c, window_open(&c->window, woken_ns), NULL);
        gap.probe_ns = woken_ns;
    }
}

static void gap_turn(char *failure) {
    if (!gap.c) {
        int64_t left_ns = gap.pause_until_ns - clock_ns();
        if (left_ns > 0)
            nanosleep(&(struct timespec){.tv_nsec = left_ns}, NULL);
        woken_ns = clock_ns();
        gap_open(failure);
        return;
    }
    struct connection *c = gap.c;
    if (woken_ns >= gap.pause_until_ns)
        gap_send(c);
    int64_t until_ns = woken_ns + PROBE_NS;
    if (woken_ns < gap.pause_until_ns)
        until_ns = gap.pause_until_ns;
    loop_iterate(until_ns);
    int64_t heard_ns = gap.accepted_ns > gap.opened_ns ? gap.accepted_ns : gap.opened_ns;
    int64_t silent_ns = c->dialect->leader_only ? LEADER_SILENT_NS : SERVER_SILENT_NS;
    if (c->lost || gap.moves_on || woken_ns - heard_ns > silent_ns) {
        bool silent = !c->lost && !gap.moves_on;
        snprintf(failure, FAILURE_MAX, "%s", silent ? "no response" : c->failure);
        gap.lost_connections += c->lost || silent;
        gap.steady_from_ns = woken_ns;
        gap_leave();
    }
}

void load_gap(const struct options *o) {
    char failure[FAILURE_MAX] = "", more[200];
    run.o = o;
    o->dialect->compose(o);
    woken_ns = clock_ns();
    int64_t ready_by_ns = woken_ns + timeout_ns(), end_ns = INT64_MAX;
    while (woken_ns < end_ns) {
        gap_turn(failure);
        if (gap.steady)
            continue;
        if (gap.accepted_ns == 0 || woken_ns - gap.accepted_ns > PROBE_NS * 5)
            gap.steady_from_ns = woken_ns;
        if (woken_ns - gap.steady_from_ns > STEADY_NS) {
            fprintf(stderr, "ready\n");
            gap.steady = true;
            gap.lost_connections = 0;
            gap.longest_ns = 0;
            gap.accepted_ns = woken_ns;
            figures_begin(&run.figures, woken_ns);
            end_ns = woken_ns + (int64_t)(o->seconds * 1e9);
        } else if (woken_ns > ready_by_ns) {
            die("no steady state within %g s; the last error from %s: %s", o->timeout_s,
                o->addresses[gap.place], failure[0] ? failure : "no response");
        }
    }
    figures_end(&run.figures, woken_ns);
    /* Count an unfinished gap with its length so far. */
    if (woken_ns - gap.accepted_ns > gap.longest_ns)
        gap.longest_ns = woken_ns - gap.accepted_ns;
    snprintf(more, sizeof more, ",\"gap_ms\":%.3f,\"lost_connections\":%u",
             (double)gap.longest_ns / 1e6, gap.lost_connections);
    figures_print(&run.figures, o, more);
    if (gap.c)
        connection_close(gap.c);
}

/* -- prepare ---------------------------------------------------------------------------------- */

void load_prepare(const struct options *o) {
    run.o = o;
    figures_begin(&run.figures, clock_ns());
    declared(o);
    run.figures.count = o->topics;
    figures_end(&run.figures, clock_ns());
    figures_print(&run.figures, o, "");
}
