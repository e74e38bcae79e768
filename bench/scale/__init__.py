"""Long runs at the largest sizes: one cluster, and many regions. `make bench` leaves them out."""
