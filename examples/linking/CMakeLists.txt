# A project of its own, which needs only an installed Tersum: see docs/guide/linking.md.
cmake_minimum_required(VERSION 4.4)
project(trainers C CXX)

find_package(tersum REQUIRED)

add_executable(train_cpp train.cpp)
target_link_libraries(train_cpp PRIVATE tersum::tersum)

add_executable(train_c train.c)
target_link_libraries(train_c PRIVATE tersum::tersum m)

# It needs MPI's headers, and is built only on request: cmake --build build --target tersum_mpi
set(MPI_CXX_SKIP_MPICXX ON)
find_package(MPI COMPONENTS CXX QUIET)
if(MPI_CXX_FOUND)
  add_library(tersum_mpi MODULE EXCLUDE_FROM_ALL mpi_backend.cpp)
  target_link_libraries(tersum_mpi PRIVATE tersum::tersum MPI::MPI_CXX ${CMAKE_DL_LIBS})
endif()
