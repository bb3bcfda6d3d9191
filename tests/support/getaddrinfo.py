"""The source of a program that prints the addresses of each name on its command line, one line per name."""

C_SOURCE = r"""
#include <netdb.h>
#include <stdio.h>

int main(int count, char **names) {
    for (int i = 1; i < count; i++) {
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
        char text[64];
        if (getaddrinfo(names[i], NULL, &hints, &found) == 0)
            for (; found; found = found->ai_next)
                if (!getnameinfo(found->ai_addr, found->ai_addrlen, text, 64, NULL, 0, NI_NUMERICHOST))
                    printf("%s ", text);
        puts("");
    }
}
"""
