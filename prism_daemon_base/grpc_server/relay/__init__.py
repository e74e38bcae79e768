"""Calls that one process takes and another one serves: of workers, and of followers.

A *front end* (an API worker, or a follower) takes a call, and a *back end* serves it. They exchange
the frames of one iteration of the event loop at a time, so a single call never waits for others.
The back end checks each token, and believes a front end only the client's address and certificate.
A worker has the control node's key, so it is no sandbox for the HTTP/2 code.

The main process accepts all connections, and passes them to the workers. With SO_REUSEPORT, a hung
worker would keep getting connections, and a second daemon could bind the port.
"""
