// The least work that passes a change to waiting clients: one write of a prepared response to each socket, on all cores.
//
// usage: limit PORT
// `POST /EPOCH` stores its body. `GET /EPOCH` gets that body at once if it has an older epoch, and otherwise waits.
// A client must not disconnect while it waits, unless no further change follows.
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

enum { CLIENTS_MAX = 1 << 20, MESSAGE_MAX = 1 << 16, THREADS_MAX = 64, EVENTS_MAX = 256 };

static int waiters[CLIENTS_MAX];
static long waiter_count, thread_count, epoch = -1;
static char response[2 * MESSAGE_MAX];
static size_t response_size;
static pthread_barrier_t start, done;

static void answer_part(long part) {
  for (long i = waiter_count * part / thread_count; i < waiter_count * (part + 1) / thread_count; i++)
    send(waiters[i], response, response_size, 0);
}

static void *help(void *part) {
  for (;;) {
    pthread_barrier_wait(&start);
    answer_part((long)part);
    pthread_barrier_wait(&done);
  }
  return NULL;
}

// `request` has the first `size` bytes, which include all headers.
static void publish(int publisher, char *request, long size) {
  char *body = strstr(request, "\r\n\r\n") + 4;
  int length = atoi(strchr(strcasestr(request, "\ncontent-length:"), ':') + 1);
  long missing = body + length - (request + size);
  if (body + length > request + MESSAGE_MAX) exit(1);
  if (missing > 0) recv(publisher, request + size, missing, MSG_WAITALL);
  epoch = atol(request + strlen("POST /"));
  response_size = sprintf(response, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%.*s", length, length, body);
  dprintf(publisher, "HTTP/1.1 204 No Content\r\n\r\n");
  pthread_barrier_wait(&start);
  answer_part(0);
  pthread_barrier_wait(&done);
  waiter_count = 0;
}

static void read_request(int client) {
  static char request[MESSAGE_MAX + 1];
  long size = recv(client, request, MESSAGE_MAX, 0);
  if (size <= 0) {
    close(client);
    return;
  }
  request[size] = '\0';
  if (request[0] == 'P')
    publish(client, request, size);
  else if (atol(request + strlen("GET /")) < epoch)
    send(client, response, response_size, 0);
  else if (waiter_count < CLIENTS_MAX)
    waiters[waiter_count++] = client;
}

static void watch(int epoll, int descriptor) {
  struct epoll_event event = {.events = EPOLLIN, .data.fd = descriptor};
  epoll_ctl(epoll, EPOLL_CTL_ADD, descriptor, &event);
}

int main(int argc, char **argv) {
  if (argc != 2) return 2;
  signal(SIGPIPE, SIG_IGN);
  thread_count = sysconf(_SC_NPROCESSORS_ONLN);
  if (thread_count > THREADS_MAX) thread_count = THREADS_MAX;
  pthread_barrier_init(&start, NULL, thread_count);
  pthread_barrier_init(&done, NULL, thread_count);
  for (long part = 1; part < thread_count; part++) {
    pthread_t thread;
    pthread_create(&thread, NULL, help, (void *)part);
  }

  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  int server = socket(AF_INET, SOCK_STREAM, 0), epoll = epoll_create1(0), yes = 1;
  setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
  if (bind(server, (struct sockaddr *)&address, sizeof address) != 0 || listen(server, SOMAXCONN) != 0) {
    perror("cannot listen");
    return 1;
  }
  watch(epoll, server);
  for (;;) {
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(epoll, events, EVENTS_MAX, -1);
    for (int i = 0; i < count; i++) {
      if (events[i].data.fd == server)
        watch(epoll, accept(server, NULL, NULL));
      else
        read_request(events[i].data.fd);
    }
  }
}
