"""Hashes of the passwords "secret" and "other", of the lowest cost that is allowed: checking one at the default cost
takes 60 ms.
"""

HASH = "scrypt$10$8$1$c2FsdC1vZi0xNi1ieXRlcw==$mTo7+6yTWlraBovfvjwfPXLt3CXYL042eMpKKJZq3hA="
OTHER = "scrypt$10$8$1$c2FsdC1vZi0xNi1ieXRlcw==$gf9laG3BxtRlIT4O6jtO8jvTp2Qlw0CeX9QOlj0GFnM="
