replicas: 1
greeting: Hello
image: docker.io/library/kontiki-hello:1
