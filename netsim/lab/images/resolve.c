/* Resolves each argument with the C library, and prints its IPv4 addresses, one on each line.
 * It is written in C because the tests link it with both glibc and musl. */

#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM};

    for (int i = 1; i < argc; i++) {
        struct addrinfo *results;
        int error = getaddrinfo(argv[i], NULL, &hints, &results);
        if (error != 0) {
            printf("%s: %s\n", argv[i], gai_strerror(error));
            continue;
        }

        for (const struct addrinfo *result = results; result != NULL; result = result->ai_next) {
            if (result->ai_family == AF_INET) {
                puts(inet_ntoa(((const struct sockaddr_in *)result->ai_addr)->sin_addr));
            }
        }
        freeaddrinfo(results);
    }
    return 0;
}
