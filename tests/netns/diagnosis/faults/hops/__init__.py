"""Break a host or one of its neighbours at random, and compare doctor with the change and with real connections."""
