# Add settings by mounting files into /etc/kontiki/config.yaml.d.

# The default is the host name, which changes when the container is recreated.
name: kontiki
