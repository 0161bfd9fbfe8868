apiVersion: v2
name: site
description: A website with configuration, a hook and a custom resource
version: 1.0.0
