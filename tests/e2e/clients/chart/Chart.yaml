apiVersion: v2
name: site
description: A web site with its settings, a hook and a kind of its own
version: 1.0.0
